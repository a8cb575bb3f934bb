"""`verify --expected`: compares the served predictions with the user's own."""
