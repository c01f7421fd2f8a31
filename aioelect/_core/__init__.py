"""The store-independent lock algorithm. Read `acquire.py` first, then `renewal.py`, `lifecycle.py` and `work.py`."""
