"""The recipes on real clusters: whether they keep their promises, and what they cost beside the alternatives."""
