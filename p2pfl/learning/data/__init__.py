"""A task's data: arrays, torch loaders, batches and scaling; also the built-in data files."""
