"""What all modes know of mixing: how members are weighted, and the work on a payload."""
