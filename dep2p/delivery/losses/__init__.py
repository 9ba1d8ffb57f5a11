"""Messages that will never arrive: their list for the operator, and their counts for the reader."""
