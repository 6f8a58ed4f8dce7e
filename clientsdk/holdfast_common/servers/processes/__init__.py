"""Runs several processes as one service (``processes``): the ``parent``, a ``child`` and the channel between them."""
