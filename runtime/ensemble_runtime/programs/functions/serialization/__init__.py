"""Moves any argument or output of a member through the pipeline, if it does not fit one tensor for each array.

`encoder` separates a value into arrays and a JSON tree, and `decoder` joins them again. `tensors` packs both into three
tensors. Floats stay floats in those, so the stored check can tell rounding from a fault.

The tensors may come from another pod, so they are data only. They cannot name a module or a function. An object is
created only from a class that `save` has seen in the sample and stored in the archive, and nothing is unpickled.

A node of the tree is None, a Boolean, an integer, a string, or a list that starts with its kind. Samples files hold
such trees, so the encoding of a value must not change.
"""
