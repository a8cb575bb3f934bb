"""The checks that start from a photo's file, and so include its decoding and preprocessing."""
