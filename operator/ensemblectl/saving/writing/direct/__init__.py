"""Lets members without functions read a request's inputs directly, so that the ensemble has no custom code.

`save` first derives every ensemble as if it had a transform, which turns a request into the DataFrame of `data`, and
hands each member its columns. That transform is left out only if clients could not notice:

- The inputs keep their names, datatypes, shapes and columns, and the outputs do not change.
- Each member gets the same values. A dtype that changes them, such as float32 or a time zone, needs the transform.
- No request needs an original model, as NaN does for an ONNX export.
- A request may have as many records, and as long strings, as the members accept behind the transform.

`inputs` declares the inputs, `members` connects each member to them, and `rewrite` applies both.
"""
