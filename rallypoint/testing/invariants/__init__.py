"""The form of an invariant and of its exceptions. README.md in this folder defines each invariant."""
