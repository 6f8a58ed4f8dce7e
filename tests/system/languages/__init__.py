"""The ready clients for other languages, each driven through a program of its own."""
