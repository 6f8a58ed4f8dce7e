from holdfast.testing.fixtures import holdfast_sim, holdfast_sync_sim

__all__ = ["holdfast_sim", "holdfast_sync_sim"]
