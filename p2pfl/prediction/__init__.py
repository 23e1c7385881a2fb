"""Predicts with a saved model, in another process than its node.

following     keeps the newest model of a file or a state directory in service
task_model    a task's model: what `p2pfl.load(path, task=FILE)` returns
server        the routes and guards of `p2pfl serve`
task_server   its requests and answers for a task; `products/tables/serving` has a table's
"""
