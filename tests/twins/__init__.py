"""Plays the same events on a cluster without pgcm and with it, and compares what clients saw."""
