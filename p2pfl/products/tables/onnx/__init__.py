"""A table's model, with its encoding, as one ONNX file; needs the extra `onnx`.

    graph      collects ONNX operators and constants
    columns    the operators that encode each kind of column
    model      the whole model, and the values that its look-up tables list
    check      compares the file in onnxruntime with `predict`

The encoding is thus written twice, in numpy and in ONNX. So no file is written unless both agree.
"""
