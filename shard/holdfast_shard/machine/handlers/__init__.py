"""The operations of the lock machine, which read and change its table."""
