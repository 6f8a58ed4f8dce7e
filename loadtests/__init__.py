"""Load tests and benchmarks. loadtests/README.md lists the commands."""
