"""The steady load: calls of independent clients at random times, on a full lock table."""
