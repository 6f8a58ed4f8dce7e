"""A long load test with many tenants, which checks that no process grows without a bound."""
