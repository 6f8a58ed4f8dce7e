"""The parts of the meta machine: tenants, API keys, the audit log, quota shares and the cluster's layout."""
