"""The rules of ``holdfast status``."""

from holdfast.servers.health import CATCH_UP_S, Finding, day_of, find_behind, find_troubles, find_warnings, replicas_of

__all__ = ["CATCH_UP_S", "Finding", "day_of", "find_behind", "find_troubles", "find_warnings", "replicas_of"]
