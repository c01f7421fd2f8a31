"""`aioelect run`: runs a command, and makes sure that it never outlives its lock. See `_process/program.py`."""
