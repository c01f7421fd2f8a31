"""`aioelect demo`. `story.py` has the steps; `worker.py` and `pod.py` are the programs that it starts and signals."""
