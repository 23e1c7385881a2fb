"""The questions that sites with tables answer by secure sums: `stats`, `regress` and `train`.

question -> arguments -> planner -> a program -> its result, as a record and as a sheet
"""
