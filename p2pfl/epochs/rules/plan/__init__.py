"""The work that members have planned, how much of it is done, and what is missing."""
