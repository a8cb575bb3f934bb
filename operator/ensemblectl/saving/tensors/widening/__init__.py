"""Widens the signature beyond what the sample happens to hold, such as only integers, one length, or no None.

`variations` makes the synthetic values, and `results` declares outputs that hold the results for all of them. A
synthetic value only ever widens: if the user's code fails on it, it is dropped.
"""
