"""The helpers of all commands: messages, reports, manifest files, and the registries of integrations.

Nothing here starts a process or prints a result. It may import the two planes, but no other package of the toolkit.
"""
