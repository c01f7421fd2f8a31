"""`aioelect run`: runs a command, and makes sure that it never outlives its lock.

Three processes are involved. `aioelect run` holds the lock, and sends each new deadline to the supervisor. The
supervisor starts the command, and kills the command if the deadline passes or `aioelect run` dies.
"""
