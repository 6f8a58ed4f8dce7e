"""The subcommands of ``holdfast``."""
