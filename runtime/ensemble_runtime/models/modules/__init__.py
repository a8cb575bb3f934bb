"""Runs the torch modules of a saved program as they are: in shared batches, side by side, and as CUDA graphs.

A program that calls its folds for one record spends its time on launching kernels, and leaves the GPU idle. An export
would fix that, but most models have none that matches. So this package calls the module itself, and only chooses how.

`executor` queues the calls, and forms batches. It has one `runner` for each module, which applies the program's
`conventions`, and replays `graphs`. Arguments and outputs are `trees`. Without CUDA, a runner just calls its module.

The reference is always an eager call of the module on one call's arguments alone. Each departure must match it:

- A graph, when it is captured.
- A batch, if `independence` finds no operator that mixes rows, and then in the first batch of each shape.
- A padded text (`tokens`), whenever it has a larger share of padding than any before it.
- All three, in a sample of the later batches. The tolerance follows from the module's own `noise`.

Only `conventions` may be imported without torch.
"""
