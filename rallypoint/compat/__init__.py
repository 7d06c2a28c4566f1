"""What exists only so that programs written against an earlier release keep working. Begin with ``moved.txt``."""
