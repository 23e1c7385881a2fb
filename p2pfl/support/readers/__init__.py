"""Readers for files as people save them: one for text, one for CSV.

The result equals that of the clean file, or the error names the cause. Time grows linearly with
the size. Errors do not name the file: the caller knows what the user calls it.
"""
