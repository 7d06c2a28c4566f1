"""One scenario for each defect of PyTorch's rendezvous, which runs on PyTorch's classes and on ours."""
