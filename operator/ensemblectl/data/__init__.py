"""Turns files, folders and in-memory tables into typed batches, for every command and for the Python API.

Every row, column and file is used or reported. Bad input gives one line with the cause and the remedy.

It may import `clients` and `util`.
"""
