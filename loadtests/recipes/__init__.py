"""Check the guarantees of the recipes on real clusters, and compare their cost with the alternatives."""
