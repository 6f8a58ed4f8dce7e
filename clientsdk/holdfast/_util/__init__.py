"""Small helpers that the other parts of the SDK share."""
