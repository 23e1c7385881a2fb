"""The threads of simulated programs."""

from p2pfl.sim.threads import VirtualQueue, in_thread, sleep, wait

__all__ = ["VirtualQueue", "in_thread", "sleep", "wait"]
