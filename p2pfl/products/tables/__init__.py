"""Learning from a table without code: from a spreadsheet to a prediction."""
