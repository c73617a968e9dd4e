# Perl's DBD::Pg, which has no pool. It sends a DEALLOCATE for each statement that goes out of scope, and ignores its error.
# In a failed block it first rolls back by itself.

use v5.36;
use DBI;
use DBD::Pg;

my $INSERT = 'INSERT INTO orders (run, note) VALUES (?, ?)';
my $JSON   = '{"path": "C:\\\\orders; D:\\\\"}';
my $LONG   = 'x' x 40_000;

# Each call of the driver clears the last one's SQLSTATE, so the exception carries it.
sub open_connection ($role) {
    my $raise = sub ( $, $handle, $ ) { die { sqlstate => $handle->state } };
    return DBI->connect( 'dbi:Pg:', $role, undef, { PrintError => 0, Warn => 0, HandleError => $raise } );
}

sub in_block ($work) {
    return sub ( $db, $run ) {
        $db->begin_work;
        my $result = eval {
            my $value = $work->( $db, $run );
            $db->commit or die { sqlstate => 'none' };
            $value;
        };
        return $result if defined $result;
        my $error = $@;
        $db->rollback unless $db->{AutoCommit};
        die $error;
    };
}

sub insert ( $db, $run, $note = 'a' ) {
    return $db->do( $INSERT, undef, $run, $note );
}

sub insert_text ( $db, $run, $note ) {
    return $db->do( "INSERT INTO orders (run, note) VALUES ($run, " . $db->quote($note) . ')' );
}

sub returning ( $db, $run ) {
    return scalar $db->selectrow_array( "$INSERT RETURNING id", undef, $run, 'a' );
}

# The driver prepares a statement on the server when that runs for the second time.
sub two_statements ( $db, $run ) {
    my @statements = map { $db->prepare($INSERT) } 1 .. 2;
    for my $statement (@statements) {
        $statement->execute( $run, $_ ) for qw(a b);
    }
    return 1;
}

sub attempt ( $db, $work ) {
    $db->pg_savepoint('attempt');
    return $db->pg_release('attempt') if eval { $work->() };
    $db->pg_rollback_to('attempt');
    return 0;
}

sub nested ( $db, $run ) {
    insert( $db, $run );
    return attempt( $db, sub { insert( $db, $run, undef ) } );
}

sub skip_rows ( $db, $run ) {
    my $statement = $db->prepare($INSERT);
    return scalar grep { attempt( $db, sub { $statement->execute( $run, 'a' ) } ) } 1 .. ( $run == 1 ? 55 : 1 );
}

sub copy ( $db, $run ) {
    $db->do('COPY orders (run, note) FROM STDIN');
    $db->pg_putcopydata("$run\ta\n$run\tb\n");
    return $db->pg_putcopyend;
}

sub advisory_lock ( $db, $ ) {
    $db->begin_work;
    my $is_locked = eval { $db->do('SELECT pg_advisory_lock(hashtext(current_user))') };
    my $error     = $@;
    $db->rollback;
    die $error unless $is_locked;
    return scalar $db->selectrow_array('SELECT pg_advisory_unlock(hashtext(current_user))');
}

my %patterns = (
    insert         => \&insert,
    returning      => \&returning,
    block          => in_block( \&insert ),
    two_statements => in_block( \&two_statements ),
    nested         => in_block( \&nested ),
    skip_rows      => in_block( \&skip_rows ),
    texts_in_block => in_block( sub ( $db, $run ) { insert_text( $db, $run, $LONG ) + insert_text( $db, $run, $JSON ) } ),
    copy           => \&copy,
    lock           => \&advisory_lock,
);

sub client ( $role, $name, $runs ) {
    my $db = open_connection($role);
    for my $run ( 1 .. $runs ) {
        next if eval { say "$role ok " . $patterns{$name}->( $db, $run ) };
        ref $@ or die $@;
        say "$role error " . ( $@->{sqlstate} || 'none' );
        $db = open_connection($role) if $db->{pg_socket} < 0;
    }
    $db->disconnect;
    say "$role done";
    return;
}

STDOUT->autoflush;
local $SIG{CHLD} = 'IGNORE';
say join ' ', 'patterns', keys %patterns;
while ( my $line = <STDIN> ) {
    next if fork;
    client( split ' ', $line );
    exit;
}
