"""The engine that runs a scenario with real node processes on this device."""
