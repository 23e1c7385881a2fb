"""The engine that runs a scenario in the simulator."""
