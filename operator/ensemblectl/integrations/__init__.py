"""One package for each model library, with its importer, its reference and its file layout.

The core finds them through entry points, and imports none of them. Each may import the core, but no other integration.
"""
