"""Ten million checked operations in large calls, beside the transactions of etcd."""
