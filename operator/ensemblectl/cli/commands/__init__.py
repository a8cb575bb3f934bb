"""The commands. Each module declares its options, checks them, calls the toolkit, and prints the result.

`--help` imports all of these modules, so they import the toolkit's packages and any library only inside functions.
Work that needs many such imports belongs in the package of its feature.
"""
