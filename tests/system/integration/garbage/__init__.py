"""Tests that servers free what has ended without the garbage collector."""
