"""Makes an ensemble from model files: `describe` reads them, `export` converts them, and `init` writes the manifest.

`authoring` has the parts that `save` uses too.

- What a file does not record is a guess, and the manifest has a comment for each.
- Models are loaded in a host, never in the command's own process.

It may import `running` and the layers below that.
"""
