"""Programs that can't outlive their lock, for `Term.run_process()` and `aioelect run`."""
