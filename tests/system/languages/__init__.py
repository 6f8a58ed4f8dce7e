"""Tests of the clients for other languages, each driven through a small program."""
