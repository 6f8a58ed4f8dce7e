"""The benchmark of Holdfast and etcd with replicas in three distant zones."""
