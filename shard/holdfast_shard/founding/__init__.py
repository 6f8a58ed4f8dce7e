"""The work of ``holdfast init``, which founds a cluster on empty nodes (``docs/internals/founding.md``)."""
