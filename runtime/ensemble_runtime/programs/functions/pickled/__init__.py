"""The archive of the user's pickled objects, and our code that those pickles and generated members name.

The names of these modules, and of their functions and classes, are stored data. A move needs an entry in
`migrations.names`.
"""
