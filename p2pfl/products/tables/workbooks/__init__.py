"""Excel and OpenDocument workbooks, read with python-calamine in a process of limited memory."""
