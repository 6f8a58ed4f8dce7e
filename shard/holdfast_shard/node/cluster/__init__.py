"""How nodes join the cluster, find each other and decide which servers may connect."""
