"""Run the benchmarks whose figures the manual shows, and generate its tables from their results."""
