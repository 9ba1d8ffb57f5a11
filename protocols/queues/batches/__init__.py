"""Batches of jobs with results. Pure."""
