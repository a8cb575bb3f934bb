"""The fallback for members whose arguments or outputs do not fit rows of tensors.

Such a member is called once for each record, as in the notebook, and is not exported. Its values travel serialized;
see the runtime's `functions.serialization`. `causes` finds out who needs that, and `arrangement` converts the runs,
so that the rest of `save` sees only tensors.
"""
