"""The soak with ``--connections``, which ages a cluster by replacing its connections, tenants, keys and leaders."""
