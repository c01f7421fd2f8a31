"""The store-independent lock algorithm. Start with `acquire.py`, then read `renewal.py`, `term.py` and `work.py`."""
