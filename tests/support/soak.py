"""The duration and seed of the soak tests. They are short and use a fixed seed, except under `make soak`."""

import os
import random

EXPLORING = "AIOELECT_SOAK" in os.environ
SECONDS = float(os.environ.get("AIOELECT_SOAK", "8"))
SEED = int(os.environ.get("AIOELECT_SEED") or (random.randrange(2**32) if EXPLORING else 1))
