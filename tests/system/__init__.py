"""Tests that run several parts of Holdfast together."""
