"""Failed processes, networks and disks, and shortages of memory and files."""
