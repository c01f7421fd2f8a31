"""The life of one lock, on any store. Read `acquire.py`, `term.py` and `cancel.py` first."""
