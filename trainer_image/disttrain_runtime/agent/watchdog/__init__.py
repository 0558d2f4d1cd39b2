"""Detection and reporting of hung ranks."""
