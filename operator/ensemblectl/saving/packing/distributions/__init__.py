"""The packages of the user's environment.

A package from an index becomes a pin. Any other becomes one of the `wheels` in the folder, and never a pin, because on
an index its name may belong to someone else. `installed` knows which is which.
"""
