"""Schedules a task graph on two devices."""
