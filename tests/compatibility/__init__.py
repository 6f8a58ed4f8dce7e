"""Runs the unedited tests and doc examples of earlier releases against the current code."""
