"""Programs that use the SDK with threads, forks, signals and web servers."""
