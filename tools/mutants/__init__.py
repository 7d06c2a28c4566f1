"""Plants bugs in the live code and in its traces, to show that the validation of traces rejects them."""
