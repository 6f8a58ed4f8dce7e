"""Measure what a lock cycle and a read cost over each of Holdfast's interfaces, beside etcd.

`loads` lists what is measured, `services` starts the servers, `turns` measures, and `tables` summarises.
"""
