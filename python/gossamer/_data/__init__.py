"""The two ways to read training data.

A dataset that all peers share is *dealt* (``dealt.py``): a process's samples are a pure function of the seed,
the job's position and the shares. Any other loader is read at its peer's *own pace* (``own_pace.py``), and is
restored through its ``state_dict()`` or by skipping batches. ``readers.py`` has the steps of
``epochs()`` for each way.
"""
