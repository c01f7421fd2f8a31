"""Building blocks that several stores share."""
