"""The capacity model of loadtests/METHODS.md.

`model` counts a group's work and prices it, `fitting` takes the prices from the steady load, and `check` compares
the model with other clusters. `layouts` searches for the best layout, and `tables` shows the results.
"""
