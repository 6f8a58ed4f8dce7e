"""The lock machine's snapshot format, with its writer and reader."""
