"""PLACEHOLDER."""
from aioelect.events import Listener
def default_listeners() -> tuple[Listener, ...]:
    return ()
