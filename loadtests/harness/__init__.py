"""Code that several load tests share: clients, worker loops, processes, CPU time, statistics and tables."""
