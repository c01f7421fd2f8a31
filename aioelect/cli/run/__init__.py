"""`aioelect run`: a command that never outlives its lock.

There are three processes. `aioelect run` holds the lock, and passes each new deadline to the supervisor. The supervisor
starts the command, and kills it when the deadline has passed or `aioelect run` has died.
"""
