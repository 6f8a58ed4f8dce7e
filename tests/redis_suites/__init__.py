"""Run the lock tests of other projects, unchanged, against a real Redis and against Holdfast."""
