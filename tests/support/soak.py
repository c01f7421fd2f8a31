"""How long a soak runs, and its seed: short and always the same, except in `make soak`."""

import os
import random

EXPLORING = "AIOELECT_SOAK" in os.environ
SECONDS = float(os.environ.get("AIOELECT_SOAK", "8"))
SEED = int(os.environ.get("AIOELECT_SEED") or (random.randrange(2**32) if EXPLORING else 1))
