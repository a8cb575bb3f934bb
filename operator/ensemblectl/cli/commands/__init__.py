"""Command implementations, one module each. `cli.main` declares the options and imports a module on use."""
