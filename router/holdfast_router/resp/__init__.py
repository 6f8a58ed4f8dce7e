"""The part of the Redis protocol (RESP) that lock libraries use."""
