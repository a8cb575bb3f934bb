"""Transform workers: the processes that split items into rows of the arena, and merge their outputs."""
