"""Tests of a node: the state machine, the Raft engine and the process."""
