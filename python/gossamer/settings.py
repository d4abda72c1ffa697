"""The arguments of join() and Session, as keys of run files."""

from .peer import ConfigError


def settings(**keys):
    """Drops what was not said."""
    if 'trainer' in keys:
        raise ConfigError('trainer: belongs to the built-in training loop of `gossamer run`; here the loop is yours')
    if 'node' in keys:
        raise ConfigError('node: belongs to the built-in training loop of `gossamer run`; here node_group=True makes the processes '
                            'of a host one peer')
    if keys.get('compression', 'auto') is None:
        keys['compression'] = 'none'
    return {key: value for key, value in keys.items() if value is not None and (key, value) != ('compression', 'auto')}
