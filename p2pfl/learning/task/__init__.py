"""Tasks: a model and its data as plain functions, built in or from the user's Python file.

    model()        a torch.nn.Module, a scikit-learn estimator, or a numpy model (MLP, or alike)
    train_data()   (x, y); for torch also a Dataset, a DataLoader or an iterable of batches
    test_data()    the same

`Task` lists what a file may define besides. What `model()` returns decides which learner runs it.

torch and data packages are imported only by tasks that use them. A Python file runs only if the
caller allows it, because its path may come from a file that somebody else wrote.
"""

from p2pfl.learning.task.built_in_tasks import BUILT_IN
from p2pfl.learning.task.factory import Prepared, build_learner, is_module, prepare
from p2pfl.learning.task.loading import read_data
from p2pfl.learning.task.task_loader import check_code, find_task, task_file
from p2pfl.learning.task_type import REQUIRED, Task, with_hyperparameters

__all__ = [
    "BUILT_IN",
    "REQUIRED",
    "Prepared",
    "Task",
    "build_learner",
    "check_code",
    "find_task",
    "is_module",
    "prepare",
    "read_data",
    "task_file",
    "with_hyperparameters",
]
