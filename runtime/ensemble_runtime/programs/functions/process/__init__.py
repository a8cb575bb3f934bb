"""The state of a process that the user's code depends on, and that no pickled object holds.

A worker is not the interpreter in which the code was written. These modules give it the same settings, time zone and
paths, an event loop, and random numbers of its own.
"""
