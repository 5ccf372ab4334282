//! Replays that lack messages.

use super::*;
use bytes::Bytes;
use zeromq::{PubSocket, RouterSocket, Socket as _, SocketRecv, SocketSend, ZmqMessage};

const END: u64 = END_OF_REPLAY;

/// The number at which a request must start, and the numbers of the messages that answer it.
type Exchange = (u64, &'static [u64]);

async fn answer_requests(socket: &mut RouterSocket, exchanges: &[Exchange]) {
    for (first, numbers) in exchanges {
        let request = socket.recv().await.unwrap().into_vec();
        assert_eq!(request[2][..], first.to_be_bytes());
        for number in *numbers {
            let number = Bytes::copy_from_slice(&number.to_be_bytes());
            let parts = vec![request[0].clone(), Bytes::new(), Bytes::new(), number.clone(), number];
            // The subscriber closes the connection at a gap.
            _ = socket.send(ZmqMessage::try_from(parts).unwrap()).await;
        }
    }
}

/// Lists what a subscription passes on when it catches up, and then receives the message `live` without a payload.
async fn passed_on(exchanges: &[Exchange], live: Option<u64>) -> String {
    let mut socket = RouterSocket::new();
    let address = socket.bind("tcp://127.0.0.1:0").await.unwrap();
    let sockets = Sockets { events: String::new(), replay: Some(address.to_string()) };
    let (updates, mut received) = mpsc::channel(64);
    let share = Arc::new(Budget::default()).share();
    let mut subscription = Subscription::new("r".into(), sockets, updates, Arc::default(), Arc::default(), share);
    let subscribe = async move {
        assert!(subscription.catch_up().await.is_ok());
        if let Some(number) = live {
            assert!(subscription.receive(Message { number, digest: 0, payload: None }, None).await.is_ok());
        }
    };
    let mut words = Vec::new();
    let collect = async {
        while let Some(next) = received.recv().await {
            words.push(match next {
                Received::Message(_, position) => position.number.to_string(),
                Received::Update(update) => format!("{update:?}"),
            });
        }
    };
    let all = futures::future::join3(answer_requests(&mut socket, exchanges), subscribe, collect);
    tokio::time::timeout(Duration::from_secs(60), all).await.expect("all requests are made");
    words.join(" ")
}

#[tokio::test]
async fn a_replay_continues_at_each_gap() {
    let exchanges: &[Exchange] = &[(0, &[0, 1, 4, END]), (1, &[1, 2, 4, END]), (2, &[2, 3, 4, END])];
    assert_eq!(passed_on(exchanges, None).await, "0 1 2 3 4 Current");
}

#[tokio::test]
async fn a_replay_without_an_end_keeps_its_progress() {
    assert_eq!(passed_on(&[(0, &[0, 1]), (1, &[1, 2, END])], None).await, "0 1 2 Current");
}

#[tokio::test]
async fn messages_that_are_missing_twice_are_lost() {
    assert_eq!(passed_on(&[(0, &[0, 1, 3, END]), (1, &[1, 3, END])], None).await, "0 1 Lost 3 Current");
    assert_eq!(passed_on(&[(0, &[7, END]), (0, &[8, END])], None).await, "Lost 8 Current");
}

#[tokio::test]
async fn a_live_message_waits_for_all_earlier_messages() {
    let exchanges: &[Exchange] = &[(0, &[0, END]), (0, &[0, 1, END]), (1, &[1, 2, 3, END])];
    assert_eq!(passed_on(exchanges, Some(3)).await, "0 Current 1 Current 2 3 Current");
}

#[tokio::test]
async fn an_oversized_message_is_lost() {
    assert_eq!(passed_on(&[(0, &[0, END])], Some(1)).await, "0 Current Lost");
}

#[tokio::test]
async fn a_replay_that_lacks_the_last_message_reveals_a_restart() {
    let exchanges: &[Exchange] = &[(0, &[0, END]), (0, &[END]), (0, &[0, 1, 2, END])];
    assert_eq!(passed_on(exchanges, Some(2)).await, "0 Current Restarted 0 1 2 Current");
}

#[tokio::test]
async fn without_a_replay_only_the_saved_blocks_of_the_same_process_are_kept() {
    for is_same_process in [true, false] {
        let sockets = Sockets { events: String::new(), replay: None };
        let (updates, mut received) = mpsc::channel(64);
        let share = Arc::new(Budget::default()).share();
        let mut subscription = Subscription::new("r".into(), sockets, updates, Arc::default(), Arc::default(), share);
        subscription.resume_after(Position::default(), is_same_process);
        assert!(subscription.catch_up().await.is_ok());
        if !is_same_process {
            assert!(matches!(received.try_recv(), Ok(Received::Update(Update::Restarted))));
        }
        assert!(matches!(received.try_recv(), Ok(Received::Update(Update::Lost))));
    }
}

/// No later message reveals the loss of the last message before a pause.
#[tokio::test]
async fn each_pause_of_the_engine_is_checked_for_lost_messages() {
    let (mut events, mut replays) = (PubSocket::new(), RouterSocket::new());
    let sockets = Sockets {
        events: events.bind("tcp://127.0.0.1:0").await.unwrap().to_string(),
        replay: Some(replays.bind("tcp://127.0.0.1:0").await.unwrap().to_string()),
    };
    let (updates, mut received) = mpsc::channel(64);
    let share = Arc::new(Budget::default()).share();
    let mut subscription = Subscription::new("r".into(), sockets, updates, Arc::default(), Arc::default(), share);
    let engine = async {
        // The second request checks the first pause.
        answer_requests(&mut replays, &[(0, &[0, END]), (0, &[0, END])]).await;
        let number = Bytes::copy_from_slice(&1_u64.to_be_bytes());
        events.send(ZmqMessage::try_from(vec![Bytes::new(), number.clone(), number]).unwrap()).await.unwrap();
        answer_requests(&mut replays, &[(1, &[1, 2, END])]).await;
        std::future::pending::<()>().await;
    };
    let recovered = async {
        while !matches!(received.recv().await.unwrap(), Received::Message(_, position) if position.number == 2) {}
    };
    tokio::select! {
        () = recovered => {}
        () = engine => {}
        _ = subscription.subscribe() => panic!("the subscription has ended"),
        () = tokio::time::sleep(Duration::from_secs(60)) => panic!("the second pause wasn't checked"),
    }
}
