"""Combination rules: the `CombinationRule` extension point (`base`), its `registry`, and the built-in rules.

Logits pass through a softmax over the last axis, member by member, before any rule sees them. With probabilities and
logits the result is again a distribution. A member of weight 0 counts only in rows where no other member arrived.
"""
